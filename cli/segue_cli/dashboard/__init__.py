"""`segue dashboard`: one web page about a running cluster, served on loopback.

`command` is the command, and `server` serves the page in `static` and its API. `recovery` sends an open page to the
new link of a restarted `segue up`, and `explanation` puts a routing decision into words. The data comes from
`segue_cli.overview`, as for `segue top`.
"""
