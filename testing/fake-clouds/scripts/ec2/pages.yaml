# Lists come in pages of two.
settings: {bootMilliseconds: 100, stopMilliseconds: 100, pageSize: 2}
