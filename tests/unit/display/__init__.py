"""Tests of the cells that the command line, the dashboard and the web page share."""
