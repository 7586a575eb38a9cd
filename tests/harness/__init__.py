"""What the Python tests share. tests/README.md lists the modules.

The script that starts a test puts the directory `tests` on PYTHONPATH.
"""
