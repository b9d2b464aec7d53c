"""The world around the services: devices, an SMS gateway, kills, the picture, the account, the measurements."""
