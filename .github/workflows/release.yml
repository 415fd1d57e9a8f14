# Builds and tries the packages for a tag, and attaches them to the draft of a release. A maintainer
# publishes that: see tests/README.md.
name: release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: "1.100"

jobs:
  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: The tag names the version of the code
        run: deploy/release/notes.sh "${GITHUB_REF_NAME#v}" >"$RUNNER_TEMP/notes.md"
      - name: Tools
        run: |
          sudo apt-get update
          sudo apt-get install --yes curl debian-archive-keyring debootstrap kcat nghttp2-client
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component llvm-tools
          cargo install --locked cargo-deb cargo-cyclonedx
      - run: deploy/release/build.sh
      - run: sudo deploy/release/try.sh target/packages/*.deb
      - run: cp "$RUNNER_TEMP/notes.md" target/
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: |
            target/packages
            target/notes.md
          if-no-files-found: error

  # A job of its own, so that no code of a dependency runs with the right to write.
  draft:
    needs: packages
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: release
      - run: gh release create "$GITHUB_REF_NAME" packages/* --draft --verify-tag --notes-file notes.md
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
