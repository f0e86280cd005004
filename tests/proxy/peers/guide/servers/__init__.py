"""Real servers on loopback, each with a scenario for its stock client."""
