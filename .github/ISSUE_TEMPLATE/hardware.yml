name: Report from hardware
description: Tell us how kvtierd ran on an Ascend host. A failure helps as much as a success.
title: "Hardware report: "
body:
  - type: markdown
    attributes:
      value: >
        Follow the quick start as far as you get, run the commands below as root, and leave out those that you did not reach.
        You may write in English or Chinese.
        **This issue is public. Read the output before you post it: it names your hosts and paths.**
  - type: textarea
    id: outcome
    attributes:
      label: What happened?
      description: How far did you get, and what did you have to do that the manual does not say?
    validations:
      required: true
  - type: textarea
    id: set-up
    attributes:
      label: Hosts, engine and model
      description: The series (A2, A3 or A5), the number of hosts, their Linux, the engine's version or image, and the model.
    validations:
      required: true
  - type: textarea
    id: cards
    attributes:
      label: npu-smi info
      render: text
    validations:
      required: true
  - type: textarea
    id: version
    attributes:
      label: kvtierctl version
      render: text
  - type: textarea
    id: doctor
    attributes:
      label: kvtierctl doctor
      render: text
  - type: textarea
    id: plan
    attributes:
      label: kvtierctl plan
      render: text
  - type: textarea
    id: trial
    attributes:
      label: kvtierctl trial
      description: >
        It tries the pool without a model. Run it before you start kvtierd, or after `kvtierctl stop --all`.
        If it fails, post the output of `kvtierctl trial --json`, which has MemCache's log.
      render: text
  - type: textarea
    id: status
    attributes:
      label: kvtierctl status --all
      render: text
  - type: textarea
    id: verify
    attributes:
      label: kvtierctl verify qwen3 --yes
      description: Write your engine's name for `qwen3`. This empties the engine's own cache (L1) for all its users.
      render: text
  - type: textarea
    id: bundle
    attributes:
      label: If something failed
      description: >
        Attach the file that `kvtierctl support-bundle` writes, which has the settings and the ends of the logs.
        Look through it first, because an engine's log may hold prompts.
        To see whether it fails without kvtierd too, run the scripts that `kvtierctl plan --scripts DIR` writes.
