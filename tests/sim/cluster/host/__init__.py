"""A machine's operating system, for tests of commands. Stories and seeds run faster without it."""
