"""What both ends share: frames, the bodies of the API, settings and TLS."""
