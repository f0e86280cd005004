"""Loads that are sent in waves: one pipeline on every connection, and then all the replies.

Unlike a load tool, this does a fixed amount of work, can stop after a few milliseconds, and checks every reply.
"""
