"""Ordinary uses of FlyQ, each against the program that a user would write by hand."""
