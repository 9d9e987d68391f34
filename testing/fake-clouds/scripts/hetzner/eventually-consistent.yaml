# Reads are out of date: a new server is missing.
settings: {bootMilliseconds: 200, stopMilliseconds: 200, readsLagMilliseconds: 700}
