name: Hardware report
description: Results on GPUs, RDMA adapters or several real hosts, whether the tests passed or not
labels: [hardware]
body:
  - type: textarea
    id: hardware
    attributes:
      label: Hardware
      description: The GPUs, the adapters, their drivers, and the output of `serry topo`.
    validations:
      required: true
  - type: textarea
    id: environment
    attributes:
      label: Environment
      description: The output of `serry version` and `serry doctor`.
      render: text
    validations:
      required: true
  - type: textarea
    id: results
    attributes:
      label: Results
      description: >-
        After `make test-gpu`, attach build/gpu-report.txt. After `make test-rdma`, attach build/check.log.
        They contain host names and addresses, which you may want to remove.
    validations:
      required: true
