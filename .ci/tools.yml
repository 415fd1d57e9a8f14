# The programs of the checks that come from conda-forge. `.ci/install` installs them.
name: milonga-checks
channels: [conda-forge]
dependencies:
  - actionlint=1.7.12
  - cargo-deny=0.19.0
  - go-shfmt=3.13.1
  - shellcheck=0.11.0
  # The stock clients of the manual's examples. `tests/clients` builds the newest etcdctl.
  - etcd=3.4.16
  - kafkacat=1.7.1
