# Reads are out of date: a new instance is missing, and a deleted one is still there.
settings: {bootMilliseconds: 200, stopMilliseconds: 200, readsLagMilliseconds: 700}
