name: Bug report
description: Report wrong or missing data, a crash, or other unexpected behavior.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >-
        Do not report vulnerabilities here; see SECURITY.md. Logs and debug bundles contain host names,
        service names and addresses, so review them before you post.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: reproduction
    attributes:
      label: Steps to reproduce
      description: Include the relevant configuration, queries and observed software, without secrets.
    validations:
      required: true
  - type: textarea
    id: environment
    attributes:
      label: Environment
      description: MetaFlow version or commit, distribution, `uname -rm`, and how you deployed it.
    validations:
      required: true
  - type: textarea
    id: diagnostics
    attributes:
      label: Diagnostics
      description: Output of `metaflow doctor --problems` and `metaflow-agent capabilities`, and any logs.
      render: text
