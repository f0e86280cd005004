"""The loads from which profile-guided optimization learns which code of holdfastd is hot."""
