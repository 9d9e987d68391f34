"""The parts of the benchmark `failures`, which draws its cases from seeds. docs/benchmarks.md has the method."""
