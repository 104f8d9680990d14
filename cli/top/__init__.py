"""`segue top`: a live view of a router's tunnels to its workers. `command` polls the router and `view` renders."""
