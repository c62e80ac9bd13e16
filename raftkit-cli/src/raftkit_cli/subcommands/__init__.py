"""The subcommands, one module each, imported when the subcommand is used."""
