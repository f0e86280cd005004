"""The parts that put caches in front of an origin. All caches get the same reads, and each has its own origin."""
