"""Drives a Kubernetes cluster through kubectl and helm alone, so the scenarios run on any cluster."""
