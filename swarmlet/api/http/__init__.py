"""HTTP/1.1 on trio, and the proxy to engines. It knows no route."""
