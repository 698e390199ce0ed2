#!/usr/bin/python3
"""Stands in for an application that reads its settings once. See docs/guides/app-settings.md."""

import json
from http.server import BaseHTTPRequestHandler, HTTPServer

with open("/etc/shop/settings.json", encoding="utf-8") as file:
    settings = json.load(file)


class Shop(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        greeting = settings.get("greeting", "Welcome")
        self.send_response(200)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.end_headers()
        self.wfile.write(f"{greeting} ({settings['page_size']} items per page)\n".encode())


HTTPServer(("127.0.0.1", 8080), Shop).serve_forever()
