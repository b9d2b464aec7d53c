from decimal import Decimal

from asgiref.sync import sync_to_async
from django.http import JsonResponse
from django.urls import path

from .orders import place_order


async def orders(request):
    order = await sync_to_async(place_order)(Decimal(request.POST["total"]))
    return JsonResponse({"id": order.pk})


urlpatterns = [path("orders", orders)]
