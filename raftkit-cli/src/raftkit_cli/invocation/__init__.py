"""What every subcommand shares: options, the cluster and plugins it uses, output, errors and exit statuses."""
