"""The parts of the adapter for curl_cffi."""
