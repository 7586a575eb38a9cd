"""The end-to-end run: Larder's chart and image on a real Kubernetes, under load and with faults.

| module | content |
|---|---|
| `kube` | kubectl and helm as functions, and waiting on conditions |
| `watch` | the current pods of a release, and a way to reach each of them |
| `load` | the client: writers, readers, and the ledger of acknowledged writes |
| `jobs` | a Redis queue with producers and workers, and the record of its jobs |
| `bench` | `larder bench` in a pod, and its figures |
| `fleet` | one installation of the chart with its load |
| `run` | a step, the run of all steps, and the table of results |
| `planted` | the client against a faulty server, to show that its checks can fail |
| `application` | stock gRPC and Redis clients that know only the Service |
| all others | the steps |

The run works on any cluster. The program given by `--node-tool` stops and disconnects machines.
"""
