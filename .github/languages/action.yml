name: Languages
description: Installs the versions of Python, Go, Node.js, Java and C that the tests need.
runs:
  using: composite
  steps:
    # Only redis-om and checkov need this Python. The one that is installed last is python3.
    - uses: actions/setup-python@v6
      with:
        python-version-file: tests/compat/redis/libraries/python/redis-om/.python-version
    - uses: actions/setup-python@v6
      with:
        python-version-file: .python-version
    - uses: actions/setup-go@v6
      with:
        go-version-file: clients/go/go.mod
        cache: false
    - uses: actions/setup-node@v5
      with:
        node-version: 26
    - uses: actions/setup-java@v5
      with:
        distribution: temurin
        java-version: 25
    # The runner's default compiler does not know -std=gnu23.
    - run: sudo ln -s "$(command -v gcc-14)" /usr/local/bin/cc
      shell: bash
