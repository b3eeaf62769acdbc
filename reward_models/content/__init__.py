"""Rewards for the content of an image: classes, objects and rendered text."""
