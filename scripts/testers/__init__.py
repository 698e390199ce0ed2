"""The modules of try-differential and try-nemesis. See docs/internals/testers.md."""
