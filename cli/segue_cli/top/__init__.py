"""`segue top`: a live view of a cluster. `command` polls, and `summary` and `tunnels` each render one view."""
