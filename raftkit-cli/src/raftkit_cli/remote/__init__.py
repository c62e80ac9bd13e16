"""Operations on a running cluster, through the client API."""
