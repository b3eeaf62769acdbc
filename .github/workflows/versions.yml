name: Versions

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include:
          - {versions: newest, python: "3.13"}
          - {versions: lowest, python: "3.11"}
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: make --keep-going test test-integration test-slow VERSIONS=${{ matrix.versions }}
      - name: No other library holds these back
        if: ${{ !cancelled() && matrix.versions == 'newest' }}
        run: |
          .venv-newest/bin/uv pip list --python .venv-newest --outdated | tee outdated.txt
          if grep -E '^(accelerate|diffusers|gradio|peft|transformers) ' outdated.txt; then exit 1; fi
