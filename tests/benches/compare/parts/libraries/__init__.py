"""What a call costs an application through each client library, and how soon a write reaches near caches."""
