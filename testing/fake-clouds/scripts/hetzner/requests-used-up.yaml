# The project may send three requests an hour.
settings: {bootMilliseconds: 100, stopMilliseconds: 100, requestsPerHour: 3}
