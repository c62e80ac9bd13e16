"""What operators use: the interface of cluster clients, the verdict on health, access tokens and lock holders."""
