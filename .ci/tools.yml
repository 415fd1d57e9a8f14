# The programs of `.ci/lint` that come from conda-forge. `.ci/install` installs them.
name: milonga-lint
channels: [conda-forge]
dependencies:
  - actionlint=1.7.12
  - cargo-deny=0.19.0
  - go-shfmt=3.13.1
  - shellcheck=0.11.0
