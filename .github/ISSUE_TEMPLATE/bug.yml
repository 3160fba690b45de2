name: Bug
description: A wrong result, a hang, a crash, or an error that does not help
labels: [bug]
body:
  - type: markdown
    attributes:
      value: Report a vulnerability privately instead, as SECURITY.md describes.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Say if a result was wrong without an error. We fix those first.
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: Steps that reproduce it
      description: Give the commands, the numbers of ranks and hosts, and any process or link that failed before.
    validations:
      required: true
  - type: textarea
    id: environment
    attributes:
      label: Environment
      description: The output of `serry version` and `serry doctor`, and your versions of torch, vLLM or SGLang.
      render: text
    validations:
      required: true
  - type: textarea
    id: logs
    attributes:
      label: Logs
      description: The output of each rank with `SERRY_LOG=info`. For a hang, add that of `serry status`.
      render: text
