"""Two model checks of the design. They import nothing from Pillarbox, so they do not check the code."""
