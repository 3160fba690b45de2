"""Knows which weights a scheduler has, however they got there, and keeps a pair from mixing two versions."""
