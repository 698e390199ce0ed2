"""The modules of try-differential and try-nemesis. See docs/testers.md."""
