from uuid import uuid4

from django.contrib.auth.models import User
from django.contrib.contenttypes.fields import GenericForeignKey, GenericRelation
from django.contrib.contenttypes.models import ContentType
from django.db import models

from pillarbox import Event
from pillarbox.frameworks.django import PublishesChanges, publish


def describe(row, deleted, **values):
    return Event({} if deleted else values, type="deleted" if deleted else "changed", aggregate=("row", row.pk))


class Shelf(models.Model):
    pass


class Tag(models.Model):
    name = models.CharField(max_length=20, default="")


class BookQuerySet(models.QuerySet):
    def hide(self):
        return self.update(hidden=True)


class VisibleBooks(models.Manager):
    use_in_migrations = True

    def get_queryset(self):
        return BookQuerySet(self.model, using=self._db).filter(hidden=False)


class Book(PublishesChanges, models.Model):
    isbn = models.CharField(max_length=20, unique=True, null=True)
    stock = models.IntegerField(default=0)
    hidden = models.BooleanField(default=False)
    shelf = models.ForeignKey(Shelf, models.CASCADE, null=True, related_name="books")
    display = models.ForeignKey(Shelf, models.SET_NULL, null=True, related_name="displayed")
    reserve = models.ForeignKey(Shelf, models.SET_DEFAULT, null=True, default=None, related_name="reserved")
    tags = models.ManyToManyField(Tag)

    objects = VisibleBooks()
    publish_with = ("tags",)

    def to_event(self, deleted):
        return describe(self, deleted, **({} if deleted else self.values()))

    def values(self):
        names = ("isbn", "stock", "hidden", "shelf_id", "display_id", "reserve_id")
        return {name: getattr(self, name) for name in names} | {
            "tags": sorted([tag.pk, tag.name] for tag in self.tags.all())
        }


class Paperback(Book):
    class Meta:
        proxy = True


class Atlas(Book):
    maps = models.IntegerField(default=0)


class Author(PublishesChanges, models.Model):
    name = models.CharField(max_length=20)

    def to_event(self, deleted):
        if deleted:
            return describe(self, deleted)
        return None if self.name == "secret" else describe(self, deleted, name=self.name)


class Coupon(PublishesChanges, models.Model):
    id = models.UUIDField(primary_key=True, default=uuid4)
    code = models.CharField(max_length=20, unique=True)
    percent = models.IntegerField()

    publish_key = "pk"

    def to_event(self, deleted):
        return Event({"code": self.code, "percent": self.percent}, type="deleted" if deleted else "changed")


class HexField(models.UUIDField):
    def from_db_value(self, value, *_):
        return value.hex


class PrefixedField(models.IntegerField):
    def from_db_value(self, value, *_):
        return f"no_{value}"

    def to_python(self, value):
        return value

    def get_prep_value(self, value):
        return int(str(value).removeprefix("no_"))


class Document(PublishesChanges, models.Model):
    id = HexField(primary_key=True)

    def to_event(self, deleted):
        return describe(self, deleted)


class Invoice(PublishesChanges, models.Model):
    id = PrefixedField(primary_key=True)

    def to_event(self, deleted):
        return describe(self, deleted)


class PublishesLinks(PublishesChanges):
    def to_event(self, deleted):
        return describe(self, deleted, **({} if deleted else self.values()))

    def values(self):
        return {name: sorted(row.pk for row in getattr(self, name).all()) for name in self.publish_with}


class Member(PublishesLinks, models.Model):
    follows = models.ManyToManyField("self", symmetrical=False, related_name="followers")

    publish_with = ("newsletter_set", "clubs", "follows", "followers")


class Newsletter(models.Model):
    members = models.ManyToManyField(Member)


class Club(PublishesLinks, models.Model):
    members = models.ManyToManyField(Member, related_name="clubs", related_query_name="club")

    publish_with = ("members",)


class Country(models.Model):
    code = models.CharField(primary_key=True, max_length=2)
    name = models.CharField(max_length=20)


class Note(models.Model):
    content_type = models.ForeignKey(ContentType, models.CASCADE)
    object_id = models.CharField(max_length=20)
    subject = GenericForeignKey()


class Setting(models.Model):
    currency = models.CharField(max_length=3)


class Store(models.Model):
    """Its event reads each kind of relation. `reads` lets a test read something that is not declared."""

    country = models.ForeignKey(Country, models.CASCADE)
    parent = models.ForeignKey("self", models.SET_NULL, null=True)
    authors = models.ManyToManyField(Author, through="Contract")
    notes = GenericRelation(Note)

    def reads(self):
        return None

    def values(self):
        return {
            "country": self.country.name,
            "authors": sorted(author.name for author in self.authors.all()),
            "fees": sorted(self.contract_set.values_list("fee", flat=True)),
            "notes": len(self.notes.all()),
            "currencies": [setting.currency for setting in Setting.objects.all()],
            "other": self.reads(),
        }


class PaidContracts(models.Manager):
    def get_queryset(self):
        return super().get_queryset().filter(fee__gt=0)


class Contract(models.Model):
    store = models.ForeignKey(Store, models.CASCADE)
    author = models.ForeignKey(Author, models.CASCADE)
    fee = models.IntegerField(default=0)

    objects = models.Manager()
    paid = PaidContracts()


def describe_values(row, deleted):
    return describe(row, deleted, **({} if deleted else row.values()))


def describe_user(user, deleted):
    return describe(user, deleted, **({} if deleted else {"groups": [group.name for group in user.groups.all()]}))


publish(Store, describe_values, depends_on=["country", "authors", "contract_set", "notes", Setting])
publish(User, describe_user, depends_on=["groups"])
publish(
    Atlas, lambda row, deleted: describe(row, deleted, **({} if deleted else {"maps": row.maps, "stock": row.stock}))
)
