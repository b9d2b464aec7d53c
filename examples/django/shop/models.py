from django.db import models


class Order(models.Model):
    total = models.DecimalField(max_digits=10, decimal_places=2)


class Reservation(models.Model):
    order_id = models.BigIntegerField()
