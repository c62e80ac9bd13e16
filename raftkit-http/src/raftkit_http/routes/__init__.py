"""The routes of the client API. ``table`` lists them with the role that each needs; the other modules handle them."""
