"""Lets a journal owner and its clients run different releases during a deployment."""
