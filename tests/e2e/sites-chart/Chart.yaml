apiVersion: v2
name: sites
description: The ProxySites of a fleet. They have a chart of their own, because it cannot be applied while the lease API is down.
version: 1.0.0
