"""What a call to the origin costs in CPU, disk writes and latency, and what the less common kinds of hits cost."""
