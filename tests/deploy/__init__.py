"""The files that we ship for deployments, with the programs that read them."""
