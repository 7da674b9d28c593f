from django.contrib.auth.models import User
from rest_framework.authentication import TokenAuthentication
from rest_framework.exceptions import AuthenticationFailed

USERS = {f"token-{number}": User(pk=number) for number in range(1000)}  # stands in for your database


class BearerAuthentication(TokenAuthentication):
    keyword = "Bearer"

    def authenticate_credentials(self, key: str) -> tuple[User, str]:
        if key not in USERS:
            raise AuthenticationFailed("Invalid token.")
        return USERS[key], key
