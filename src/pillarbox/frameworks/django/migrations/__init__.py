"""Django migrations. Each revision of Pillarbox's tables needs one with `InstallRevision`."""
