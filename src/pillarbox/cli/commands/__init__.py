"""The commands: their options and their output.

Each function imports the rest of Pillarbox lazily, so that `pillarbox --help` starts quickly. The first paragraph of
a command's docstring is its summary in the help, and must fit on one line of an 80-column terminal.
"""
