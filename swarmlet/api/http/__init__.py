"""An HTTP/1.1 server on trio, and the proxy to engines. The routes are elsewhere."""
