version: 2
updates:
  - package-ecosystem: cargo
    directories:
      - /
      - /benchmarks
      - /examples/stores
      - /scripts/fault_test/checkers
    schedule:
      interval: monthly
  - package-ecosystem: npm
    directory: /scripts/linters
    schedule:
      interval: monthly
  - package-ecosystem: pip
    directory: /scripts/linters
    schedule:
      interval: monthly
  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
