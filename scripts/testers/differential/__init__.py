"""A differential test: quorate and Consul get the same random requests."""
