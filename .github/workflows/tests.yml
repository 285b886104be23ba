name: tests

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  tests:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    # Tests of locks and limits need POSIX. On Windows, failures are shown but do not count.
    continue-on-error: ${{ matrix.os == 'windows-latest' }}
    timeout-minutes: 60
    defaults:
      run:
        shell: bash
    env:
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu # on Linux, the default is built for CUDA
      PYTEST_ADDOPTS: ${{ matrix.os == 'windows-latest' && '--continue-on-collection-errors' || '' }}
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: requirements*.txt
      - run: pip install -r requirements.txt -e .
      - run: python .ci/check_readme.py
        if: runner.os == 'Linux'
      - run: pip uninstall --yes ssn-superpixels
      - run: pip install -r requirements-dev.txt && python -m pytest
      - run: python -m pytest -m "(slow or integration) and not release" --durations=50
      - run: ruff check .
      - run: ruff format --check .
      - run: python .ci/check_wording.py
      - run: mypy
      - name: Install the package, and use it where the checkout is not importable
        run: pip install "$GITHUB_WORKSPACE" && ssn-superpixels --nspix 100 --out cat.png
        working-directory: ${{ runner.temp }}

  full_suite:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    env:
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: pip install -r requirements-dev.txt
      - run: python -m pytest -m "" --no_shortcuts
