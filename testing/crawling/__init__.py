"""Sites, proxies and a spider for the tests and the benchmarks of whole crawls."""
