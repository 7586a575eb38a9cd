"""Runs uWSGI, whose wheel cannot be started with `python -m`."""

import sys

import pyuwsgi

pyuwsgi.run(sys.argv[1:])
