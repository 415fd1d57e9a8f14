# The programs of `.ci/lint`: `micromamba create --file .ci/tools.yml`.
name: milonga-lint
channels: [conda-forge]
dependencies:
  - actionlint=1.7.12
  - cargo-deny=0.19.0
  - go-shfmt=3.13.1
  - ruff=0.16.9
  - shellcheck=0.11.0
