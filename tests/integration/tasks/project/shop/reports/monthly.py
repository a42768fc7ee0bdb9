from django.tasks import task as background


@background
def total(amounts):
    return sum(amounts)
