"""One module per command. The command reference is generated from their help texts."""
