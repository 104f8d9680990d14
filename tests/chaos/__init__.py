"""`make chaos`: inject faults into a loaded cluster and check every token. docs/chaos.md describes a run.

- `schedule`: the kinds of fault, and their order for a seed.
- `cluster`, `disks`: two replicas of each service, with connections and disks that can be broken.
- `load`: the users, and the record of each request.
- `background`: the clients of background responses, and the checks of their answers.
- `faults`: injects each fault, heals it and times the recovery.
- `checks`: examines the cluster after the last fault.
- `report`: the figures and the verdict.

Only `test_harness`, which starts no cluster, runs with the other tests.
"""
