from django.tasks import task

background = task(queue_name="default")
