# There is one address, which the next instance gets again.
settings: {bootMilliseconds: 100, stopMilliseconds: 100, addresses: [198.18.7.7]}
