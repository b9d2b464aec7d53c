from decimal import Decimal

from asgiref.sync import sync_to_async
from django.http import JsonResponse
from django.urls import path

from .orders import place_order


async def orders(request):
    total = Decimal(request.POST["total"])
    order = await sync_to_async(place_order)(total)
    return JsonResponse({"id": order.pk})


urlpatterns = [path("orders", orders)]
