from django.db import models


class Result(models.Model):
    task = models.IntegerField()

    class Meta:
        db_table = "result"
