name: GPU report
description: Tell us how Tina runs on your GPUs, whether it passed or failed.
title: "GPU report: "
body:
  - type: markdown
    attributes:
      value: Tina's GPU code is tested only on an emulator, so a report from real cards helps even if every check passes.
  - type: textarea
    id: doctor
    attributes:
      label: Output of `tina doctor --full`
      description: Paste the report, which begins with Tina's version, or that of `--json`. It contains no tokens, host names or paths, unlike the progress lines before it.
      render: text
    validations:
      required: true
  - type: input
    id: machine
    attributes:
      label: Machine
      description: The cloud and the instance type, or the kind of computer. Say if it is a container, WSL2 or a virtual GPU.
  - type: textarea
    id: more
    attributes:
      label: Anything else
      description: If training failed, add the end of the logs that the command names, after checking them for private paths. If you also ran a config of your own, add its model and its seconds per step.
