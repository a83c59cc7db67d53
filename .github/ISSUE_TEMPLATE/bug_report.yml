name: Bug report
description: Something fails or gives a wrong result.
labels: [bug]
body:
  - type: textarea
    id: what-happened
    attributes:
      label: What happened
      description: The command, its output, and what you expected instead. If a run failed, add the end of the files in its `logs` folder.
    validations:
      required: true
  - type: textarea
    id: config
    attributes:
      label: Config
      description: The run's config file, if there is one.
      render: toml
  - type: textarea
    id: doctor
    attributes:
      label: Output of `tina doctor`
      description: It contains no tokens, host names or paths. If the bug involves a GPU, run `tina doctor --full --model SOURCE` with your model.
      render: text
    validations:
      required: true
