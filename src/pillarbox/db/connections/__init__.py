"""The connections that Pillarbox opens itself: engines, credentials, TLS, timeouts, pools and transactions."""
