"""`make chaos`: inject faults into a loaded cluster and check every token. tests/chaos/README.md describes a run.

- `schedule`: the kinds of fault, and their order for a seed.
- `cluster`, `disks`: several replicas of each service and of etcd, with connections and disks that can be broken.
- `load`: the users, and the record of each request.
- `background`: the clients of background responses, and the checks of their answers.
- `faults`: injects each fault, heals it and times the recovery.
- `network`, `writer_rotation`: partitions, silent drops and the replacement of writers, each with proof of its effect.
- `catalog_restarts`: restarts the catalogs in turn, while clients store and continue responses.
- `sick_workers`: slow, full and NaN workers, each with proof of its effect.
- `sockets`: finds the process behind a connection, so that a partition can single it out.
- `log`: the output of all processes.
- `checks`: examines the cluster after the last fault.
- `report`: the figures and the verdict.
- `run`: runs all of these together, and compares the tokens with transformers.
- `soak`: `make soak`, the long mode, which also looks for growth.

Only the `test_` modules run with the other tests. One of them, `test_catalog_restarts`, starts a cluster.
"""
