"""`segue keys`: manage API keys and rate limits. `app` declares the commands, and `editor` rewrites the keys file."""
