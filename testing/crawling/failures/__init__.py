"""The parts of the benchmark `failures`, which draws its cases from seeds. benches/README.md has the method."""
