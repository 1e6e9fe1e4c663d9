"""From a state to the lines of a screen."""
