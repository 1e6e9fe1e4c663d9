FROM python:3.15-slim
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore PIP_NO_CACHE_DIR=1
COPY requirements.txt /app/
RUN python -m pip install -r /app/requirements.txt
COPY app.py /app/
USER 65534
CMD ["python", "/app/app.py"]
