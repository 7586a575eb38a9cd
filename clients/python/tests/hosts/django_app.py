"""Django's async views under WSGI, where each request has an event loop of its own."""

from async_views import VIEWS
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path


async def view(request, name):
    return HttpResponse(str(await VIEWS[name]()))


settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], DEBUG_PROPAGATE_EXCEPTIONS=True)
urlpatterns = [path("<name>", view)]
application = get_wsgi_application()
